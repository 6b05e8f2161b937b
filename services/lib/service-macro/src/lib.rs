//! An attribute for the implementations of gRPC services that compiles faster than `#[tonic::async_trait]`.
//!
//! `async_trait` gives each method lifetime bounds, under which rustc does not share its proofs that a future is `Send`. Every
//! handler then repeats the proof for all functions that it awaits, which was over half of the time to type-check `guestd`.

use proc_macro2::{Group, Ident, TokenStream, TokenTree};
use quote::{ToTokens, format_ident, quote};
use syn::{FnArg, ImplItem, ImplItemFn, ItemImpl, Path, ReturnType, parse_macro_input, parse_quote};

/// Replaces `#[tonic::async_trait]` on `impl SomeService for Type`, whose methods take `&self` and one request.
///
/// Each body moves to an inherent method without those bounds, and the trait's method awaits its boxed future. That costs one
/// allocation per call.
#[proc_macro_attribute]
pub fn service(_: proc_macro::TokenStream, item: proc_macro::TokenStream) -> proc_macro::TokenStream {
    expand(parse_macro_input!(item as ItemImpl)).unwrap_or_else(syn::Error::into_compile_error).into()
}

fn expand(mut block: ItemImpl) -> syn::Result<TokenStream> {
    let Some((service, _)) = block.trait_.clone() else {
        return Err(syn::Error::new_spanned(&block.self_ty, "expected `impl SomeService for Type`"));
    };
    let mut streams = Vec::new();
    let mut inherent = TokenStream::new();
    for item in &mut block.items {
        match item {
            ImplItem::Type(stream) => streams.push(stream.ident.clone()),
            ImplItem::Fn(method) if method.sig.asyncness.is_some() => inherent.extend(extract(method)?),
            _ => {}
        }
    }
    let inherent = qualify(inherent, &service, &streams);
    let (generics, _, bounds) = block.generics.split_for_impl();
    let target = &block.self_ty;
    Ok(quote! {
        impl #generics #target #bounds { #inherent }
        #[tonic::async_trait]
        #block
    })
}

/// Returns the inherent methods for a handler, and makes the handler call them.
fn extract(method: &mut ImplItemFn) -> syn::Result<TokenStream> {
    let mut body = method.clone();
    let signature = &mut method.sig;
    let (2, Some(FnArg::Typed(request)), ReturnType::Type(_, output)) =
        (signature.inputs.len(), signature.inputs.last_mut(), &signature.output)
    else {
        return Err(syn::Error::new_spanned(&body.sig, "expected `(&self, request) -> Result`"));
    };
    let unboxed = format_ident!("unboxed_{}", signature.ident);
    let boxed = format_ident!("boxed_{}", signature.ident);
    body.sig.ident = unboxed.clone();
    request.pat = parse_quote!(request);
    method.attrs.clear();
    method.block = parse_quote!({ self.#boxed(request).await });
    Ok(quote! {
        #body
        fn #boxed(&self, #request) -> ::std::pin::Pin<Box<dyn Future<Output = #output> + Send + '_>> {
            Box::pin(self.#unboxed(request))
        }
    })
}

/// Rewrites `Self::SomeStream`, which is ambiguous outside the trait's implementation, to `<Self as SomeService>::SomeStream`.
fn qualify(tokens: TokenStream, service: &Path, streams: &[Ident]) -> TokenStream {
    let tokens = Vec::from_iter(tokens);
    let rewrite = |index: usize| match &tokens[index..] {
        [TokenTree::Ident(this), _, _, TokenTree::Ident(name), ..]
            if this == "Self" && streams.contains(name) =>
        {
            quote!(<Self as #service>)
        }
        [TokenTree::Group(group), ..] => {
            let mut rewritten = Group::new(group.delimiter(), qualify(group.stream(), service, streams));
            rewritten.set_span(group.span());
            rewritten.into_token_stream()
        }
        _ => tokens[index].to_token_stream(),
    };
    (0..tokens.len()).map(rewrite).collect()
}
