import{e as o}from"./chunk-M4WH6O6W.js";var r=()=>["Sys.Console","VM.Audit","VM.Migrate"].every(e=>o("/",e));export{r as a};
